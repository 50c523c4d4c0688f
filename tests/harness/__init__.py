"""The pytest plugin that selects a suite and starts the ranks that its tests declare.

``declarations`` reads the markers, ``plan`` groups the selected files into sessions, and
``controller`` runs each session as a pytest of its own, in which ``worker`` reports the results.
``plugin`` connects them to pytest. CONTRIBUTING.md describes the markers and options.

pytest's MPI plugins either start new ranks for each test, which costs several seconds of imports,
or must themselves be started by ``mpirun``. pytest-xdist cannot start ranks.
"""
