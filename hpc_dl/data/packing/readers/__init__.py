"""TODO: say what data.packing.readers is for."""
