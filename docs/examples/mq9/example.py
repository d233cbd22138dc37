import asyncio

from robustmq.mq9 import Client


async def main():
    async with Client("nats://127.0.0.1:4222") as client:
        mailbox = await client.create(ttl=3600)
        await client.send(mailbox.mail_id, b"hello", priority="high")
        inbox = asyncio.Queue()
        await client.subscribe(mailbox.mail_id, inbox.put)
        print((await inbox.get()).payload.decode())


asyncio.run(main())
