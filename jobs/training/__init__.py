"""Train and test classifiers of images: the loops that jobs share, one for each framework."""

from hpc_dl.jobs.training.plan import Outcome, TrainingPlan, facts
from hpc_dl.jobs.training.session import Session, session

__all__ = ["Outcome", "Plan", "Session", "TrainingPlan", "facts", "session"]

#: The former name of `TrainingPlan`.
Plan = TrainingPlan
