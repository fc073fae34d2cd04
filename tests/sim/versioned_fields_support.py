"""What test_service_fields.py shares with other tests."""


async def restart(run, name):
    await run.nodes[name].stop()
    run.nodes[name].start()
    await run.alive()
    await run.cluster.ready()
