#!/usr/bin/env escript
%% The scenarios of ../eetcd.rs, and eetcd's watcher for ../watches.rs. An unexpected result ends the script.
-mode(compile).

main(["watch"]) ->
    connect([]),
    Revision = list_to_integer(os:getenv("KVD_REVISION")),
    Request = #{key => "w/", range_end => "w0", prev_kv => true, start_revision => Revision},
    {ok, Watch, _Id} = eetcd_watch:watch(kvd, Request, 60000),
    print_events(Watch);
main(["lease"]) ->
    connect([]),
    %% This is the longest lease that the library renews every second.
    {ok, #{'ID' := Lease}} = eetcd_lease:grant(kvd, 4),
    {ok, Renewer} = eetcd_lease:keep_alive(kvd, Lease),
    monitor(process, Renewer),
    io:format("renewing~n"),
    receive Failure -> error(Failure) after 12000 -> ok end,
    {ok, _} = eetcd_lease:time_to_live(kvd, Lease, false),
    io:format("kept the lease~n");
main(["campaign"]) ->
    connect([]),
    {ok, #{'ID' := Lease}} = eetcd_lease:grant(kvd, 600),
    {ok, Campaign} = eetcd_election:campaign_request(kvd, <<"election">>, Lease, <<"me">>),
    {ok, #{campaign := #{lease := Lease}}} = eetcd_election:campaign_response(Campaign, next_message()),
    io:format("elected~n");
main(["login", Password]) ->
    Tls = [{cacertfile, "certs/ca.crt"}, {certfile, "certs/root.crt"}, {keyfile, "certs/root.key"},
           {server_name_indication, disable}],
    connect([{transport, tls}, {tls_opts, Tls}, {name, "root"}, {password, Password}]),
    OldToken = token(),
    %% Setting a password ends the user's tokens.
    {ok, _} = eetcd_auth:user_change_password(kvd, "root", Password),
    {ok, _} = eetcd_kv:put(kvd, "key", "value"),
    true = token() =/= OldToken,
    io:format("logged in again~n").

connect(Options) ->
    {ok, _} = application:ensure_all_started(eetcd),
    Timeouts = [{Name, 60000} || Name <- [connect_timeout, domain_lookup_timeout, tls_handshake_timeout]],
    {ok, _} = eetcd:open(kvd, ["127.0.0.1:" ++ os:getenv("KVD_PORT")], Timeouts ++ Options).

token() ->
    {ok, _, Headers} = eetcd_conn:round_robin_select(kvd),
    proplists:get_value(<<"authorization">>, Headers).

next_message() ->
    receive Message -> Message end.

print_events(Watch) ->
    case eetcd_watch:watch_stream(Watch, next_message()) of
        {ok, Next, #{events := Events}} ->
            lists:foreach(fun print_event/1, Events),
            print_events(Next);
        {more, Next} ->
            print_events(Next)
    end.

print_event(#{type := Type, kv := #{mod_revision := Revision, key := Key, value := Value}} = Event) ->
    Previous = maps:get(value, maps:get(prev_kv, Event, #{}), <<>>),
    io:format("~s,~b,~s,~s,~s~n", [Type, Revision, Key, Value, Previous]).
