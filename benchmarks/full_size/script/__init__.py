"""The project that the benchmark launches: ordinary training scripts, and the instruments that time them."""
