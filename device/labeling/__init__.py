"""The page on which a person labels a device's inputs. Only `fleetfed-device label` imports this package."""
