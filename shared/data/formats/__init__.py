"""Read each format of ``data.path``. `registry` lists them, and states what a reader provides."""
