"""Signs in people and CI jobs by OpenID Connect: `issuer` verifies an ID token, and `rules` decide what it grants."""
