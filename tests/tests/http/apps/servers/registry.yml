# An image registry without authentication.
version: 0.1
log:
  level: error
  accesslog:
    disabled: true
storage:
  filesystem:
    rootdirectory: images
http:
  addr: :5000
