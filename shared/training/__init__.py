"""What devices, the coordinator and simulations share when they train or score a model on a data set."""
