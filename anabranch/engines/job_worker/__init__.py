"""`JobWorker`, the engine of the trainers and of `share`, with the parts that only it uses."""
