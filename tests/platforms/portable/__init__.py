"""These tests need no host and none of our fixtures, so they also run on Windows, with `-c alone.ini`."""
