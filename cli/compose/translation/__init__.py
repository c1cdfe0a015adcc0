"""The steps that translate the services of a compose project into the jobs of a bundle."""
