"""The shapes of the trained matrices in published jobs."""

_PROJECTIONS = [(4096, 4096), (4096, 1024), (4096, 1024), (4096, 4096), (4096, 14336), (4096, 14336), (14336, 4096)]

#: Rank 8 on all projections in the 32 layers of Llama 3.1 8B: 21M parameters.
LLAMA_ADAPTERS = [shape for inputs, outputs in 32 * _PROJECTIONS for shape in ((8, inputs), (outputs, 8))]
