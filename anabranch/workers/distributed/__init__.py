"""Islands: the ranks of one torch.distributed group (DDP, FSDP2) acting as one worker."""
