version: 0.1
storage:
  inmemory: {}
http:
  addr: :5000
