"""The folder that `launch` puts on `PYTHONPATH`. Every other module in it would be importable there, too."""
