"""Which of a stored result's headers reach the client that downloads it."""

import asyncio

from support.hop_by_hop import HOP_BY_HOP
from support.job_desk import RED, open_desk


def test_a_download_omits_the_hop_by_hop_headers_of_a_stored_result(virtual_redis):
    async def download_headers():
        async with open_desk(virtual_redis.url) as desk:
            job = await desk.submit()
            await desk.end(500, headers=HOP_BY_HOP | {"X-Seed": "4"})
            async with desk.client.get(f"/trimtab/jobs/{job}/result", headers=RED) as response:
                return response.headers

    headers = asyncio.run(download_headers())
    assert headers["X-Seed"] == "4"
    assert [name for name, value in HOP_BY_HOP.items() if headers.get(name) == value] == []
