"""Everything that differs between plain, secure and differentially private rounds."""
