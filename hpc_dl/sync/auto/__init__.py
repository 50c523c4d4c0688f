"""``compression="auto"``: measure the links and the step, and choose a compressor by cost."""
