"""The services in the cloud: the coordinator and the certificate authority."""
