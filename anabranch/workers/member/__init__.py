"""The torch-free client side of the protocol, shared by workers and evaluators."""
