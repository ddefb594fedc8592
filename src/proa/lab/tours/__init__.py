"""The tours of ``proa tour``. Tests run their steps too."""
