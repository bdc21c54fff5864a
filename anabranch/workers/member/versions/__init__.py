"""What a worker receives: the global model's versions, from the initial to the final one."""
