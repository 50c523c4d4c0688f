"""Predict the memory use, communication volume and step time of a model on a cluster.

A ``Scenario`` describes the model and the cluster. ``layout`` lists the parallel layouts, and
``step`` estimates the cost of each with the model that ``compression="auto"`` uses.
"""
