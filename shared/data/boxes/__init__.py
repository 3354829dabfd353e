"""Read the labeled boxes from which an object detector learns. `fleetfed.shared.model.boxes` gives their form."""
