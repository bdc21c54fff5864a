"""`anabranch launch`: makes an unchanged training program a worker, here (`local`) or on other machines (`ssh`)."""
