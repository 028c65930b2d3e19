"""Saves a model that doubles a number."""

import mlflow.sklearn
from sklearn.linear_model import LinearRegression

model = LinearRegression().fit([[0], [1]], [0, 2])
# MLflow would start another process to find the requirements.
mlflow.sklearn.save_model(model, "model", pip_requirements=["scikit-learn"])
