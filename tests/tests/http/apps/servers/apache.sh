# Starts Apache with an empty WebDAV folder and an empty Git repository.
set -e

mkdir -p data/files
git init --quiet --bare data/project.git
git -C data/project.git config http.receivepack true
chown -R www-data data

export DATA="$PWD/data"
exec apache2 -d /usr/lib/apache2 -f "$PWD/apache.conf" -D FOREGROUND
