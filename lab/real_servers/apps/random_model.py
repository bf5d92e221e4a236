"""Write a tiny Llama model and its tokenizer into a folder. Its greedy answers depend on the whole prompt."""

import sys

import torch
from tokenizers import Tokenizer, models, pre_tokenizers
from transformers import LlamaConfig, LlamaForCausalLM, PreTrainedTokenizerFast

WORDS = ["<unk>", "<end>", *(f"word{number:03}" for number in range(510))]

backend = Tokenizer(models.WordLevel({word: number for number, word in enumerate(WORDS)}, unk_token="<unk>"))
backend.pre_tokenizer = pre_tokenizers.WhitespaceSplit()
tokenizer = PreTrainedTokenizerFast(tokenizer_object=backend, unk_token="<unk>", eos_token="<end>")
tokenizer.chat_template = "{% for message in messages %}{{ message.content }} {% endfor %}"
tokenizer.save_pretrained(sys.argv[1])

torch.manual_seed(0)
sizes = {"hidden_size": 128, "intermediate_size": 256, "num_hidden_layers": 2, "num_attention_heads": 4}
# With the usual, smaller weights, attention is nearly uniform and the last token decides the answer.
config = LlamaConfig(
    vocab_size=len(WORDS), max_position_embeddings=8192, eos_token_id=1, initializer_range=0.2, **sizes
)
model = LlamaForCausalLM(config)
with torch.no_grad():
    model.lm_head.weight[:2] = 0.0  # no greedy answer ends before its limit
model.save_pretrained(sys.argv[1])
