"""`hvd.DataLoader`, and its two sources of batches: map-style datasets and streams."""
