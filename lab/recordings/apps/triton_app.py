"""A model for Triton's Python backend."""

import triton_python_backend_utils as backend
from sleeper import infer_blocking


class TritonPythonModel:
    def execute(self, requests):
        (request,) = requests
        task = backend.get_input_tensor_by_name(request, "task").as_numpy()
        infer_blocking(*task.tolist())
        return [backend.InferenceResponse([backend.Tensor("output", task)])]
