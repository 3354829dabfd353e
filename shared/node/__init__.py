"""Components that every node needs: its lifecycle, presence, absence tracking, rate limits and reassembly."""
