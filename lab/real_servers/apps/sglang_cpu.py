"""Start SGLang's unchanged wheel on a CPU, with stubs for its compiled kernels. Takes the flags of `sglang serve`."""

import importlib.machinery
import importlib.util
import multiprocessing
import os
import sys
import sysconfig
import types
from pathlib import Path


class KernelStubs(types.ModuleType):
    """Any kernel can be imported, and calling one fails. Without them, SGLang uses plain PyTorch."""

    def __getattr__(self, name):
        if name.startswith("__"):
            raise AttributeError(name)

        def fail(*_, **__):
            raise NotImplementedError(name)

        return fail


def share_vllms_packages():
    """Find PyTorch and the other large packages in vLLM's environment, but not vLLM, whose kernels SGLang would use."""
    sys.path.append(sysconfig.get_path("purelib", vars={"base": Path(sys.prefix).with_name("vllm")}))
    sys.modules["vllm"] = None


def stub_kernels():
    for name in ("sgl_kernel", "sgl_kernel.kvcacheio", "sgl_kernel.mamba"):
        sys.modules[name] = KernelStubs(name)
        sys.modules[name].__spec__ = importlib.machinery.ModuleSpec(name, None)


def shorten_start():
    """Import only one architecture, and only once for all of SGLang's processes."""
    models = Path(importlib.util.find_spec("sglang").origin).parent.glob("srt/models/*.py")
    os.environ["SGLANG_DISABLED_MODEL_ARCHS"] = ",".join(each.stem for each in models if each.stem != "llama")
    multiprocessing.set_start_method("fork")
    multiprocessing.set_start_method = lambda *_, **__: None


if __name__ == "__main__":
    share_vllms_packages()
    stub_kernels()
    shorten_start()
    from sglang.launch_server import run_server
    from sglang.srt.server_args import prepare_server_args

    run_server(prepare_server_args(sys.argv[1:]))
