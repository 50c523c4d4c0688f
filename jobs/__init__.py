"""Complete training jobs, one per script, with the models and training loops that they share."""
