# Debian's /etc/profile discards the PATH of /etc/environment, and leaves out sysctl, ip, nft and other
# programs for ordinary users. A PATH that you have set there or in this directory stays in front.
case $PATH in
/usr/local/bin:/usr/bin:/bin:/usr/local/games:/usr/games | /usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin)
    PATH=$(sed -En "s/^(export )?PATH=[\"']?([^\"']*).*/\2/; T last; h; :last; \${x;p}" \
        /usr/share/proa/environment /etc/environment 2>/dev/null)
    ;;
esac
for proa_directory in /usr/local/sbin /usr/local/bin /usr/sbin /usr/bin; do
    case :$PATH: in *:$proa_directory:*) ;; *) PATH=${PATH:+$PATH:}$proa_directory ;; esac
done
unset proa_directory
