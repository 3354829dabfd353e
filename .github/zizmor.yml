# Only the project's owner can verify the actions' hashes, so `make audit` accepts tags.
# A release does not: `make check-pins` ignores this file, and `make pin` writes the hashes.
rules:
  unpinned-uses:
    config:
      policies:
        "*": ref-pin
