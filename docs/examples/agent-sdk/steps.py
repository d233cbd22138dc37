import asyncio
from robustmq_agents import Task, connect

async def model(prompt: str) -> str:
    return f"({prompt})"  # Call your model here.

async def write(task: Task) -> str:
    outline = await task.step("outline", model, f"Outline {task.input}", retries=4)
    return await task.step("essay", model, f"Expand {outline}", retries=4)

async def main() -> None:
    async with await connect() as client:
        await client.serve("writer", write, concurrency=8)

asyncio.run(main())
