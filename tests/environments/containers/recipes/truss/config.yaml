model_name: shout
python_version: py311
