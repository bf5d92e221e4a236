"""Send prompts all at once with OpenAI's SDK, without retries. Arguments: base URL, prompts, file for the result."""

import asyncio
import json
import sys
import time
from pathlib import Path

from openai import AsyncOpenAI


async def gather(url, count):
    async with AsyncOpenAI(base_url=url, api_key="unused", max_retries=0, timeout=600) as client:
        prompts = ([{"role": "user", "content": f"{number} " + "word " * 3200}] for number in range(count))
        calls = [client.chat.completions.create(model="tiny", messages=each, max_tokens=40) for each in prompts]
        started_at = time.monotonic()
        replies = await asyncio.gather(*calls, return_exceptions=True)
        duration = time.monotonic() - started_at
    errors = [reply for reply in replies if isinstance(reply, Exception)]
    for cause in {repr(error.__cause__ or error) for error in errors}:
        print(cause, file=sys.stderr)
    return {"completed": count - len(errors), "duration": duration}


Path(sys.argv[3]).write_text(json.dumps(asyncio.run(gather(sys.argv[1], int(sys.argv[2])))))
