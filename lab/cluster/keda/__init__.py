"""A stand-in for KEDA 2.20: its operator, metrics adapter and admission webhook.

The real HPA controller scales between the bounds. `tests/README.md` lists how it differs from KEDA.
"""

from lab.cluster.keda.admission import AdmissionError
from lab.cluster.keda.objects import VERSION
from lab.cluster.keda.operator import Keda

__all__ = ["VERSION", "AdmissionError", "Keda"]
