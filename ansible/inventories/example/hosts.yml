---
# A host may be in several groups.
hubs:
  hosts:
    hub.example.org:
# Not on the hub or a gateway: that host could read individual updates.
coordinators:
  hosts:
    cloud.example.org:
gateways:
  hosts:
    hub.example.org:
      gateway_site: north
# At least five per site, unless fleetfed_policy allows a smaller cohort.
devices:
  hosts:
    pi-[1:6].local:
      device_site: north
