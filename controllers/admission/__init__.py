"""Each kind's `validate` hook: the checks that a spec must pass after its schema, in a module named after the kind."""
