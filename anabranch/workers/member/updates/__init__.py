"""What a worker sends: its updates, and the ledger of the tokens in them."""
