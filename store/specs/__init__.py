"""Storage for the user-written parts of resources: field ownership, spec history and large texts."""
