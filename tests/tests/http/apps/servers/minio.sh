# Starts MinIO without its console and its search for updates. The argument is the program.
export MINIO_ROOT_USER=ann
export MINIO_ROOT_PASSWORD=long-secret
export MINIO_BROWSER=off
export MINIO_UPDATE=off

exec "$1" server --quiet --address :9000 objects
