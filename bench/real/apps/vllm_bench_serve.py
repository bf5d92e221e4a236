"""`vllm bench serve`. vLLM's own command fails with the CPU wheel, because it looks up a package named `vllm`."""

from vllm.benchmarks.serve import add_cli_args, main
from vllm.utils.argparse_utils import FlexibleArgumentParser

parser = FlexibleArgumentParser()
add_cli_args(parser)
main(parser.parse_args())
