"""Components that every node needs: its lifecycle, presence, attendance, rate limits and reassembly."""
