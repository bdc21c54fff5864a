"""One job in which every machine is replaced twice, and the laptop is away for a while."""
