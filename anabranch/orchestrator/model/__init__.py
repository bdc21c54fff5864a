"""The global model: its versions, their storage and the merges that produce them."""
