"""The quality benchmark: real gradients in simulated time, beside one machine, DDP and FedAvg."""
