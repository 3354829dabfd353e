"""Protection for signing keys: a passphrase, a PKCS#11 token or a TPM. `fleetfed.shared.trust.keys` selects one."""
