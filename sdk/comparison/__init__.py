"""Compare a run with float32 FedAvg, central training and each device alone."""
