"""What `anabranch up` runs beside its server and synchronizer."""
