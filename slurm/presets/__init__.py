"""Settings for each fabric and GPU vendor. This package contains no code."""
