"""Jobs with the bytes, step times and epochs of real ones, launched on machines with slow links."""
