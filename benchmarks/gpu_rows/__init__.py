"""The measurements of ``gpu.py``. ``steps``, ``saves`` and ``codecs`` are its commands."""
