"""Write a tiny Llama model and its tokenizer into a folder. Every answer opens a tool call and never closes it."""

import sys

import torch
from tokenizers import Tokenizer, decoders, models, pre_tokenizers
from transformers import LlamaConfig, LlamaForCausalLM, PreTrainedTokenizerFast

OPENING = "<tool_call>"
FILLER = "argument"
WORDS = ["<unk>", "<end>", "word", OPENING, "</tool_call>", FILLER]
TEMPLATE = "{% for message in messages %}{{ message.content }} {% endfor %}word"

vocabulary = {word: number for number, word in enumerate(WORDS + [f"unused{n}" for n in range(58)])}
backend = Tokenizer(models.WordLevel(vocabulary, unk_token="<unk>"))
backend.pre_tokenizer = pre_tokenizers.WhitespaceSplit()
backend.decoder = decoders.Fuse()  # a space before the tool call would be streamed as a first token
tokenizer = PreTrainedTokenizerFast(tokenizer_object=backend, unk_token="<unk>", eos_token="<end>")
tokenizer.chat_template = TEMPLATE
tokenizer.save_pretrained(sys.argv[1])

sizes = {"hidden_size": 128, "intermediate_size": 256, "num_hidden_layers": 2, "num_attention_heads": 4}
config = LlamaConfig(vocab_size=len(vocabulary), max_position_embeddings=8192, bos_token_id=0, eos_token_id=1, **sizes)
model = LlamaForCausalLM(config)
with torch.no_grad():
    # With all layers at zero, the next token depends only on the last one's embedding.
    for parameter in model.parameters():
        parameter.zero_()
    model.model.norm.weight.fill_(1.0)
    for word, number in vocabulary.items():
        model.model.embed_tokens.weight[number, int(word in (OPENING, FILLER))] = 1.0
    model.lm_head.weight[vocabulary[OPENING], 0] = 10.0
    model.lm_head.weight[vocabulary[FILLER], 1] = 10.0
model.save_pretrained(sys.argv[1])
