"""Components that every node needs to serve a site: presence, attendance, rate limits and reassembly."""
