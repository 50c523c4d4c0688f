"""Run a release's own tests of public behavior on the current package; see CONTRIBUTING.md."""
