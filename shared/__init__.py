"""Code shared by all roles. It imports no role's package."""
