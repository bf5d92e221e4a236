"""Install servers and pretrained models into the user's cache, unless they are already there."""

import os
import subprocess
import sys
from pathlib import Path

from lab.process import LabError
from lab.real_servers.locations import APPS, ROOT

CACHE = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "trimtab"
MODELS = CACHE / "models"
PYTHON = CACHE / "python-servers/models/bin/python"
"""The environment that downloads and converts models, and serves MiniLM."""
MLFLOW_BIN = CACHE / "python-servers/mlflow/bin"
NO_TELEMETRY = {"HF_HUB_DISABLE_TELEMETRY": "1", "MLFLOW_DISABLE_TELEMETRY": "true", "DO_NOT_TRACK": "true"}
SMOLLM_LAYERS = 30
TIMEOUT_SECONDS = 1800.0


def run_installer(script: str, *arguments: str) -> None:
    """Run a script of `hack/`."""
    _run(ROOT / "hack" / script, *arguments)


def install_model_tools() -> None:
    run_installer("python-servers.sh", sys.executable, "models")


def install_minilm(weights: str = "onnx/model.onnx") -> Path:
    """Download MiniLM in ONNX format, and return its folder."""
    return _download("Xenova/all-MiniLM-L6-v2", weights)


def install_smollm() -> Path:
    """Download SmolLM2, and return its folder."""
    return _download("HuggingFaceTB/SmolLM2-135M-Instruct", "model.safetensors")


def install_whisper() -> Path:
    """Download the smallest Whisper, and return its folder."""
    return _download("openai/whisper-tiny", "model.safetensors")


def install_piper_voice() -> Path:
    """Download an English voice for Piper, and return the path of its model."""
    weights = "en/en_US/ljspeech/medium/en_US-ljspeech-medium.onnx"
    return _download("rhasspy/piper-voices", weights, settings=f"{weights}.json") / weights


def install_gguf(name: str, layers: int) -> Path:
    """Convert SmolLM2's first layers to a GGUF model with this name, and return its path."""
    path = MODELS / f"{name}-{layers}-layers-Q8_0.gguf"
    if not path.exists():
        _run(PYTHON, APPS / "convert_gguf.py", install_smollm(), path, name, str(layers))
    return path


def install_forest(columns: int) -> Path:
    """Install MLflow, train a random forest for rows of this width, and return the model's folder."""
    run_installer("python-servers.sh", sys.executable, "mlflow")
    folder = MODELS / f"forest-{columns}-columns"
    if not folder.exists():
        MODELS.mkdir(parents=True, exist_ok=True)
        _run(MLFLOW_BIN / "python", APPS / "train_forest.py", folder, str(columns))
    return folder


def _download(repository: str, weights: str, settings: str = "*.json") -> Path:
    folder = MODELS / repository.partition("/")[2]
    marker = folder / ".complete"
    if not (marker.exists() and (folder / weights).exists()):
        print(f"downloading {repository} into {folder}", flush=True)
        patterns = [f"--include={settings}", f"--include={weights}"]
        _run(PYTHON.with_name("hf"), "download", repository, *patterns, f"--local-dir={folder}", "--quiet")
        marker.touch()
    return folder


def _run(*command: str | Path) -> None:
    env = {**os.environ, **NO_TELEMETRY, "HF_HUB_DISABLE_UPDATE_CHECK": "1"}
    try:
        subprocess.run(command, check=True, env=env, timeout=TIMEOUT_SECONDS)
    except subprocess.SubprocessError as error:
        raise LabError(f"installation failed: {error}") from error
