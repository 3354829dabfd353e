"""Build FleetFed's Debian packages: `make packages`. ``docs/how-to/packages.md`` describes them."""
