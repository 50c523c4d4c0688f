"""Coordination between the ranks, including those that join or leave an elastic job."""
