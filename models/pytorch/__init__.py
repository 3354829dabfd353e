"""Build a model file without a graph, from a PyTorch module or from named tensors."""
