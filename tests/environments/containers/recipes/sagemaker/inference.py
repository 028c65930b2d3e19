"""A model for SageMaker that sums rows. The toolkit decodes and encodes the arrays."""


def model_fn(model_dir):
    return lambda rows: rows.sum(axis=1)


def predict_fn(rows, model):
    return model(rows)
