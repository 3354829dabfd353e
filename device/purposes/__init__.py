"""What a device does for each purpose of a round. `update` makes the update of a training round."""
