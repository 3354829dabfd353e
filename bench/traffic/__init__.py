"""The bytes on the links of devices and sites."""
