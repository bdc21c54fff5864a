"""Small utilities that know nothing about runs."""
