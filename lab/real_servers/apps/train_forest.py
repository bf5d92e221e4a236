"""Train scikit-learn's default random forest on generated rows, and save it as an MLflow model.

It is a regressor, so each row has its own prediction, and one that reaches the wrong client is noticed.

usage: python train_forest.py FOLDER COLUMNS
"""

import sys
from pathlib import Path
from tempfile import TemporaryDirectory

import mlflow.sklearn
from sklearn.datasets import make_regression
from sklearn.ensemble import RandomForestRegressor

folder, columns = sys.argv[1:]
rows, targets = make_regression(n_samples=500, n_features=int(columns), random_state=0)
forest = RandomForestRegressor(random_state=0).fit(rows, targets)
with TemporaryDirectory(dir=Path(folder).parent) as staging:
    model = Path(staging, "model")
    mlflow.sklearn.save_model(forest, model, pip_requirements=[], serialization_format="cloudpickle")
    model.rename(folder)
