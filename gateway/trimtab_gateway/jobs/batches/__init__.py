"""OpenAI's Batch API. Each line of a batch is a deferred job, whose result is moved into the output file."""
