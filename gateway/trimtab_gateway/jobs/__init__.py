"""Jobs over HTTP. They run in a child process of the picker, so that large bodies never delay routing.

supervisor     the picker's side: runs that process, and a private Redis if there is no other
process        the process itself
api/           submits, reports and cancels jobs
running/       sends each job through Envoy, and judges the response
storage/       Redis, and the files of large bodies
webhooks/      reports the end of a job
batches/       OpenAI's files and batches, as deferred jobs
"""
