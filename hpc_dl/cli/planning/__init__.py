"""Predict the memory use, communication volume and step time of a model on a cluster.

``scenario`` describes the model and the cluster. ``layout`` compares parallel layouts, and
``measured`` extrapolates a measured run. Both use the cost model of ``compression="auto"``.
"""
