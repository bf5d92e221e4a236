"""Jobs over HTTP. They run in a child process of the picker, so that large bodies never delay routing.

supervisor     the picker's side: runs that process, and a private Redis if there is no other
process        the process itself
api            submits, reports and cancels jobs
forwarder      sends each job through Envoy, and stores the response
webhooks       reports the end of a job
batches/       OpenAI's files and batches, as deferred jobs
"""
